"""Audits the RPCs of clients (docs/operations/audit-log.md). kvstore/audit_log describes and writes the events.

auditor.py      makes an event of each RPC. The RPC server's gates call it, so a new RPC needs no code here.
policy.py       how the rules apply to one method
proxies.py      wraps calls, to see their responses; rpc_streams.py does the same for streams
event.py        one request, from its arrival until its response; lookups.py finds its user and queues
events.py       selects the ended events, and writes them in batches
lines.py        what the line of an event contains
"""
