"""Tests of what surrounds the product: its manual, packages, deployment files, benchmark, tools and source tree."""
