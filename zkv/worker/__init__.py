"""`zkv worker`: call a user's function with each job of some queues or of a consumer group.

A *supervisor* takes, extends, completes and releases all jobs. Its *children* import the function and call it.

Invariants:

- The supervisor runs no code of the user and decodes no value. Whatever a job does to its process, the claim stays
  extended, and the cause of a failure is recorded.
- The supervisor completes a job only after a child has reported that the function has returned.
- The death of a child counts against a job only if that job was alone in it. Other jobs run again, each alone.
- A failure ends a job's last attempt only in a *clean* child, which has just been started for jobs that run alone, and
  has run no other job. This holds for exceptions, time limits and crashes, and the worker never compares errors. After
  a failure in any other child, the job runs again. The last attempt is that of `--tries`, which each take passes to
  the queue or group.
- A job that waits for a clean child does not count towards the concurrency, so other jobs do not wait for it.
- A child in which a job has raised an exception keeps working until its successor is ready, unless it fails every job.
  An earlier attempt may therefore be used up by another job's failure.
- A child gets jobs only after it has reached the manager, and it keeps that connection for the clients of its jobs.
- A job that gets no child uses no attempt. Neither does one that fails in a child whose zkv has been replaced since its
  start; it runs again in a new child. A child of another release either works or does not start (see `messages`).
- No child outlives the supervisor.

options      what the command line has asked for
supervisor   takes jobs, records their outcomes, and stops on signals
schedules    the times of `--every` and `--cron`
periodic     adds a job for each of these times
namespaces   warns if the jobs are in another namespace
slots        divides the concurrency among the queues
pool         chooses the child for a job, and replaces children
members      what has happened in a child, and whether a failure counts
waiting_room limits the jobs that wait for a clean child
starting     starts a child, with retries
process      one child, as the supervisor sees it
messages     what the supervisor and a child send each other
child        the program of a child
signals      how a child and its forks handle signals
calls        one call of the function, and its time limit
logs         logging for the operator and for the application
loading      imports and checks the function
failures     the causes of crashes and of exceeded time limits
"""
