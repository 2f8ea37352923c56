"""Communication between the processes of an instance, through its ``run-directory`` and socket pairs."""
