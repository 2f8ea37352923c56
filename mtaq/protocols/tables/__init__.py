"""Read CSV files, plain lists and JSON exports as people and other programs save them."""
