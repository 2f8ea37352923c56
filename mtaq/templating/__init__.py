"""Message templating: variable substitution, MIME composition from JSON, and CSS inlining.

The entry point for delivery is ``render.render_message``. This package does not use queues or sockets.
"""
