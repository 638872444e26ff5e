"""Space: what measures it, what refuses requests for lack of it, and what frees it. DESIGN.md has the three rules."""
