"""Post delivery results to a webhook, like ``inbox_to_webhook`` but from the ``rabbitmq-results`` queue."""

from mtaq.examples.inbox_to_webhook import main

if __name__ == "__main__":
    main("results")
