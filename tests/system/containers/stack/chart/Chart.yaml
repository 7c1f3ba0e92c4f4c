apiVersion: v2
name: stack
description: PostgreSQL, Redis with a replica, and a front. They call each other by full names.
version: 0.1.0
