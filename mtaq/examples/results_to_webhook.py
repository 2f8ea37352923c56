"""Post delivery results to a webhook: as ``inbox_to_webhook``, for the queue of ``rabbitmq-results``."""

from mtaq.examples.inbox_to_webhook import main

if __name__ == "__main__":
    main("results")
