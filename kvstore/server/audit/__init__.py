"""The audit log (docs/operations/audit-log.md).

record.py     administrative events, which are always logged. Code that changes the cluster without an RPC of its
              own calls `record("RaiseFeatureLevel", user=..., request={...})`, or wraps the change in `recording`.
auditor.py    makes an event of each RPC. The RPC server's gates call it, so a new RPC needs no code here.
policy.py     how the rules apply to one method
proxies.py    wraps calls and streams, to see their responses
event.py      one request, from its arrival until its line is made
describe.py   what an event may say about a request
accesses.py   the keys that a request reads or writes, by which the rules select it
outcomes.py   what an event may say about the outcome
stream.py     writes the JSON lines of --audit-log without blocking the event loop
"""
