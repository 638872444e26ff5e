"""Scripts that generate parts of the manual and build manifests and wheels. They are not shipped."""
