"""``mtaq script``: call a file's ``handle`` function for each message of a queue. Start reading at ``runner``."""
