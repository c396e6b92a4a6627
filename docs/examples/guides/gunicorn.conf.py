"""docs/guides/embedding.md explains this file."""


def post_worker_init(worker):
    from flask_app import engine, relay

    # With --preload, the pool may contain connections of the master process. Forget them, but do not close them.
    engine.dispose(close=False)
    relay.start()


def worker_exit(server, worker):
    from flask_app import relay

    relay.stop()
