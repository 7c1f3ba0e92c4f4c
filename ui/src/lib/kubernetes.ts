// Objects in Kubernetes' conventions, as far as the pages read them. The node passes them on as
// JSON and has no Rust types from which these could be generated.
import type { AppKey, Loss } from './types';

/** An Application as the Kubernetes API has it. */
export interface AppObject {
  metadata: AppKey & { uid?: string; generation?: number; resourceVersion?: string };
  spec: { source?: { manifests?: unknown[] } };
  status?: { losses?: Loss[] };
}

export interface Pod {
  metadata: {
    name: string;
    creationTimestamp: string;
    labels?: Record<string, string>;
    ownerReferences?: { kind: string; name: string }[];
  };
  spec: { containers: { name: string }[]; initContainers?: { name: string }[] };
  status: {
    phase: string;
    reason?: string;
    containerStatuses?: ContainerStatus[];
    initContainerStatuses?: ContainerStatus[];
  };
}

interface ContainerStatus {
  name: string;
  ready: boolean;
  restartCount: number;
  state?: { waiting?: { reason?: string }; terminated?: { reason?: string; exitCode: number } };
}

export interface AppEvent {
  metadata: { name: string };
  type: string;
  reason: string;
  message: string;
  lastTimestamp: string;
}
