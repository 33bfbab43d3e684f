"""Clusters on other machines: the launcher of `zkv.local`, with ssh or Slurm to place its processes.

For each node the engine runs one command, the *keeper*, whose standard input and output lead back to the launcher. So
nothing has to be installed, opened or shared on those machines but zkv itself.

    launcher   which machine runs what
    engines    ssh and Slurm: which machine, and the command that gets there
    slurm      the environment for Slurm's commands, and the state of a job
    hosts      the file of hosts for ssh
    places     where the data of each node is, for the next start
    machine    the launcher's end of one keeper
    keeper     the other end: starts a node and perhaps a manager, and says what becomes of them
    pipes      the messages between the two
"""
