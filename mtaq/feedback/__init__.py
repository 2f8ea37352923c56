"""Follow mail after delivery: late bounces, complaints and one-click unsubscribe.

``outgoing`` adds tokens to mail and records it. ``incoming`` and ``unsubscribe`` verify the tokens that come back, and
``service`` acts on them. ``suppress`` decides which of them suppress a recipient. ``unverified`` links the reports that
have no valid token.
"""
