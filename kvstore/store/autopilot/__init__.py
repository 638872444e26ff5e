"""The leader promotes, demotes and removes members by itself, and hands over to a voter with a higher priority."""
