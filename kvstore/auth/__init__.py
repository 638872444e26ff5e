"""Authentication and authorisation: users, roles, permissions and tokens.

`table.py` is the replicated state; `changes.py` and `manage.py` change it through the log. `requests.py` says which
permissions a request needs, and `methods.py` what each RPC needs. `tokens.py`, `jwt.py` and `oidc.py` establish a
caller's identity.
"""
