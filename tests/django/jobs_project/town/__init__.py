"""An app with consumers and jobs. Its own tests run in a child process."""
