"""Simulates whole members of which one, or all, are sick, and demands progress during the fault."""
