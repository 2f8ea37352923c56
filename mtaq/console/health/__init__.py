"""The dashboard, its alerts and the monitoring endpoints."""
