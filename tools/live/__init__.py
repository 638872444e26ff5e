"""Runs the chart, the alerts and the configurations of proxies on the real programs that they are written for."""
