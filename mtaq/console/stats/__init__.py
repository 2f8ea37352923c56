"""Traffic statistics for charts, site pages and reports."""
