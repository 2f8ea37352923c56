"""SMTP AUTH backends: hardcoded passwords, password files, programs, HTTP, LDAP, RADIUS and PAM."""
