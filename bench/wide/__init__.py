"""`python -m bench.wide` times each feature of the key-value store through each interface, beside etcd.

bench/README.md has its usage and method. `rows.py` lists the rows. Their operations are in `../go/wide*.go`, in
`commands.py` for kvctl, and in `clients.py` for the Python clients.
"""
