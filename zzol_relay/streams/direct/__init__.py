"""Direct events, which go straight to their streams, and the requests and guards that build on them."""
