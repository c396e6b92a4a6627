"""Load for any server that speaks the Centrifuge protocol: rooms with subscribers and publishers."""
