"""An open-source mail relay that uses RabbitMQ for its queues."""
