# A training that pauses in bad hours: a small network learns the handwritten digits of MNIST. It
# keeps the data and a checkpoint on a claim, and continues from there after each pause.
#
#     kubectl create -n lab -f examples/training.yaml
#     krakectl why job mnist -n lab
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: mnist
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: mnist
data:
  train.py: |
    import os, signal, sys
    import torch
    from torch import nn
    from torchvision import datasets, transforms

    EPOCHS = int(os.environ["EPOCHS"])
    CHECKPOINT = "/work/checkpoint.pt"

    # A pause sends SIGTERM, which the first process of a container ignores by default. The exit
    # code must not be 0, or Kubernetes could count the Job as complete.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

    torch.set_num_threads(2)
    digits = datasets.MNIST("/work", download=True, transform=transforms.ToTensor())
    batches = torch.utils.data.DataLoader(digits, batch_size=64, shuffle=True)
    model = nn.Sequential(
        nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Dropout(0.25), nn.Linear(64 * 12 * 12, 10))
    optimizer = torch.optim.Adam(model.parameters())

    done = 0
    if os.path.exists(CHECKPOINT):
        done, weights, moments = torch.load(CHECKPOINT)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
        print(f"continuing after epoch {done}")

    for epoch in range(done + 1, EPOCHS + 1):
        for images, labels in batches:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(images), labels)
            loss.backward()
            optimizer.step()
        # The rename keeps the last checkpoint intact if the pod stops while it writes.
        torch.save((epoch, model.state_dict(), optimizer.state_dict()), CHECKPOINT + ".new")
        os.replace(CHECKPOINT + ".new", CHECKPOINT)
        print(f"epoch {epoch} of {EPOCHS}: loss {loss.item():.4f}")
---
apiVersion: batch/v1
kind: Job
metadata:
  name: mnist
  annotations:
    krake.dev/resumable: "true"
    krake.dev/finish-within: 24h
    # Measure an epoch at your site, and adjust this.
    krake.dev/duration: 4h
spec:
  template:
    metadata:
      annotations:
        # A simulated pod runs this long. A real cluster ignores it.
        testnet.krake.dev/run-for: 20s
    spec:
      restartPolicy: Never
      containers:
        - name: train
          image: pytorch/pytorch:2.5.1-cuda12.4-cudnn9-runtime
          command: [python, -u, /code/train.py]
          env:
            - {name: EPOCHS, value: "200"}
          resources:
            requests: {cpu: "2", memory: 2Gi}
          volumeMounts:
            - {name: code, mountPath: /code}
            - {name: work, mountPath: /work}
      volumes:
        - {name: code, configMap: {name: mnist}}
        - {name: work, persistentVolumeClaim: {claimName: mnist}}
