apiVersion: v2
name: trainer
description: A server with GPUs and a volume, and Jobs with one GPU each.
version: 1.0.0
