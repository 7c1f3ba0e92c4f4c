image: localhost/busybox:1
greeting: Hello
replicas: 1
# With a claim, the release waits for its site instead of failing over.
persistent: false
