"""Commands that search and follow the message history."""
