apiVersion: v2
name: logs
description: Three pods, each of which keeps writing to a volume of its own.
version: 1.0.0
