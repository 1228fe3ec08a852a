"""Messages, their wire format, sockets and authentication keys."""
