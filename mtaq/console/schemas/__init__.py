"""Response models for ``/api/v1``, which the HTML pages render too.

Summary text is generated with the data, so that pages and API clients show the same wording. ``None`` means unknown,
never zero. Times are UTC, durations are in seconds, and fractions range from 0 to 1.
"""
