"""What operates a cluster: backups, recovery, audits, checks of the data, retention, and the HTTP gateway."""
