"""The dashboard and the HTML report. view.py builds their data, static/ draws it, and server.py serves it live."""
