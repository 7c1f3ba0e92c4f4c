replicas: 1
note: one
fastStop: true        # false: SIGTERM only, so PostgreSQL waits for its clients
hook: false           # a pre-upgrade Job that changes the schema
