"""Runs a cluster on other machines, through ssh or Slurm. Each node has an agent on its machine.

supervisor       requests machines, and keeps the nodes and managers running on them
backends         chooses the machine for a node, and the command that starts its agent
agent            starts and watches the processes on the other machine
agent_link       the launcher's connection to one agent
pipes            the message framing between launcher and agent
data_locations   records which machine and directory hold each node's data
hostfile         parses the hosts file of `--on ssh:FILE`
slurm            runs Slurm's commands
"""
