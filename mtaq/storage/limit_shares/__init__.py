"""Delivery limits across a cluster: each instance enforces a share of every limit, and lends what it does not need.

See "Limits in a cluster" in docs/develop/cluster.md.
"""
