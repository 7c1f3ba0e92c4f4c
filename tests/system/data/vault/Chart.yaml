apiVersion: v2
name: vault
description: A pod that notes its password on its volume at each start.
version: 1.0.0
