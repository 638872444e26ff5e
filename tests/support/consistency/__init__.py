"""Recording of client histories, and the consistency checkers that several test suites share."""
