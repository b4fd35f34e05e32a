"""The query language: its syntax tree (`tree`) and its parser."""
