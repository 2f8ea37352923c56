"""The delivery journal and claims, which prevent a second send after a crash."""
