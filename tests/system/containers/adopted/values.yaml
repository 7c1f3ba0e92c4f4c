image: localhost/busybox:1
greeting: Hello
# Without it, the chart drops a key of the ConfigMap and a variable of the front.
debug: true
