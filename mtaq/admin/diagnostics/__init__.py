"""Health checks shared by ``mtaq doctor``, ``mtaq check-domain`` and the web console. They change nothing."""
