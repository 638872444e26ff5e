"""The parts of `kvctl import`: readers turn a source into records, which are checked and then put."""
