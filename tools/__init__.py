"""Programs that build and check releases, record figures, and generate parts of the manual. They are not shipped."""
