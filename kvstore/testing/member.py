"""Runs `kvstore` for a test cluster, routing peer connections through the relays given in the first argument."""

import json
import sys

from kvstore import rpc
from kvstore.cli.main import main

routes: dict[str, str] = json.loads(sys.argv.pop(1))
connect = rpc.make_peer_channel
rpc.make_peer_channel = lambda target, *rest, **named: connect(routes.get(target, target), *rest, **named)
main()
