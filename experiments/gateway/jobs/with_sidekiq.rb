# A job of Sidekiq. As a program, this file is the producer. It keeps the same lists as common.py.
require "sidekiq"

def note(name, number)
  File.write(name, "#{number}\n", mode: "a")
end

class Job
  include Sidekiq::Worker

  def perform(number)
    note("ran", number)
  end
end

if $PROGRAM_NAME == __FILE__
  left = Integer(ENV.fetch("JOBS"))
  (0..).each do |number|
    break if left.zero?

    Job.perform_async(number)
    note("accepted", number)
    left -= 1
    sleep Float(ENV.fetch("INTERVAL_S", "0"))
  rescue StandardError => error
    note("refused", number)
    note("errors", error.class)
    sleep 0.5
  end
end
