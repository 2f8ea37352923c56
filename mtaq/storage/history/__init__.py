"""The message history: writing and searching its files, and sharing them with a cluster's other hosts."""
