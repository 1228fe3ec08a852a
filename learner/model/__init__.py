"""The user's model as fragments: layout, capture and adoption."""
