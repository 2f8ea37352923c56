"""The cluster's PostgreSQL database: connections, batching, process leases and the owners of source IPs."""
