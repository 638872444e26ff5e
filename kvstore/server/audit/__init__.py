"""The audit log (docs/operations/audit-log.md).

record.py     administrative events, which are always logged. Code that changes the cluster without an RPC of its
              own calls `record("RaiseFeatureLevel", user=..., request={...})`, or wraps the change in `recording`.
auditor.py    makes an event of each RPC. The RPC server's gates call it, so a new RPC needs no code here.
describe.py   what an event may say about a request and its outcome
stream.py     writes the JSON lines of --audit-log without blocking the event loop
"""
