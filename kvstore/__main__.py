"""Makes `python -m kvstore` run the `kvstore` command."""

from kvstore.cli.main import main

main()
