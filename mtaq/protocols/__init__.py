"""Mail protocols and formats. They know nothing about queues, rules or stored state."""
