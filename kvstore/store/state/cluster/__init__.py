"""The replicated state about the cluster itself: members, alarms, the cluster version and the feature level."""
