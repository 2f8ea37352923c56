"""Tell the operator when a problem in the health assessment starts and ends.

``watcher`` repeats the assessment in one supervisor of the instance. ``topics`` groups its problems by cause,
``tracker`` decides when a group is reported, ``state`` remembers what was reported, and ``sending`` passes the
notifications to Apprise.
"""
