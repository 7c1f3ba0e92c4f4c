gpus: 1
cpu: 500m
image: cuda
jobs: 0
