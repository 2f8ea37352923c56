"""Log events, message traces, metrics and OpenTelemetry."""
