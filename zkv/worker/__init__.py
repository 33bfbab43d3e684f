"""`zkv worker`: call a user's function with each job of some queues or of a consumer group.

A *supervisor* takes, extends, completes and releases all jobs. Its *children* import the function and call it.

Invariants:

- The supervisor runs no code of the user and decodes no value. Whatever a job does to its process, the claim stays
  extended, and the cause of a failure is recorded.
- The supervisor completes a job only after a child has reported that the function has returned.
- The death of a child counts against a job only if that job was alone in it. Other jobs run again, each alone.
- A child in which a job has failed is replaced. That is postponed during a flood of failures, and while the child has
  long async jobs. If a job's last attempt fails there, it runs again alone in another child, unless its error is known
  to occur without an earlier failure.
- No child outlives the supervisor.

options      what the command line has asked for
supervisor   takes jobs, records their outcomes, and stops on signals
slots        divides the concurrency among the queues
pool         chooses the child for a job, and replaces children
members      what has happened in a child
floods       limits the cost of many failures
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
