"""The simulated cluster, client and worker on which `InlineRun` runs workflows in unit tests."""
