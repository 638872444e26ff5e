"""Programs that use the real `kvstore.client.Client` against simulated members.

machine.py      gives the client simulated connections, clocks and random numbers
balancer.py     a load balancer in front of the members
"""
