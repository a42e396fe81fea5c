"""Text for and from people: parsing the files that they edit, and formatting figures and advice for messages."""
