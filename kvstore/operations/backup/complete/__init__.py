"""Complete backups and shipped logs in kvstore's own format, and the folders and buckets that hold them."""
