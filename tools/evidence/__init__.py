"""`make evidence`: the jobs that a release must pass, their runner and their records. README.md has the rules."""
