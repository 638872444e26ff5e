"""The audit log (docs/operations/audit-log.md).

record.py       administrative events, which are always logged. Code that changes the cluster without an RPC of its
                own calls `record("RaiseFeatureLevel", user=..., request={...})`, or wraps the change in `recording`.
auditor.py      makes an event of each RPC. The RPC server's gates call it, so a new RPC needs no code here.
methods.py      the kind of each method: read, write, admin, login or status
policy.py       how the rules apply to one method
proxies.py      wraps calls, to see their responses; rpc_streams.py does the same for streams
event.py        one request, from its arrival until its response; lookups.py finds its user and queues
events.py       selects the ended events, and writes them in batches
lines.py        what the line of an event contains
describe.py     what an event may say about a request; fields.py renders the fields
accesses.py     the keys that a request reads or writes, by which the rules select it
outcomes.py     what an event may say about the outcome
stream.py       writes the JSON lines of --audit-log without blocking the event loop
"""
