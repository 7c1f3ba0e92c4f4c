import assert from 'node:assert/strict';
import { test } from 'node:test';
import { changes, ofObject } from '../src/actions/changes.ts';
import {
  containersOf,
  masked,
  podsInOrder,
  statusOf,
  troubleOf,
  workloadOf,
  yaml,
} from '../src/lib/manifests.ts';

const object = (kind, data) => ({ kind, metadata: { name: 'a' }, data });
const version = (manifests, rest) => ofObject({ spec: { source: { manifests }, ...rest } });

test('YAML quotes what would be read as another type', () => {
  const value = { list: [{ image: 'nginx:1', on: 'no' }, '80', 80], empty: {}, text: 'a\nb\n' };
  assert.equal(
    yaml(value).join('\n'),
    'list:\n  - image: nginx:1\n    "on": "no"\n  - "80"\n  - 80\nempty: {}\ntext: |\n  a\n  b',
  );
});

test('a diff has changed fields and whole objects, but no value of a Secret', () => {
  const before = version([object('Secret', { key: 'old' }), object('Service')]);
  const after = version([object('Secret', { key: 'new' })], { ttl: '1h' });
  assert.deepEqual(changes(before, after), [
    { path: 'Secret/a .data.key', from: 'a hidden value', to: 'a hidden value' },
    { path: 'Service/a', from: 'the object', to: undefined },
    { path: 'spec.ttl', from: undefined, to: '"1h"' },
  ]);
  assert.deepEqual(changes(after, after), []);
  assert.deepEqual(masked(object('Secret', { key: 'old' })).data, { key: 'hidden' });
});

test('a pod has its workload, and the reason why it waits', () => {
  const pod = {
    metadata: { labels: {}, ownerReferences: [{ kind: 'ReplicaSet', name: 'my-web-5d9' }] },
    status: {
      phase: 'Running',
      containerStatuses: [{ state: { waiting: { reason: 'CrashLoopBackOff' } } }],
    },
  };
  assert.deepEqual([workloadOf(pod), statusOf(pod)], ['Deployment/my-web', 'CrashLoopBackOff']);
});

const ended = (name, reason, exitCode) => ({ name, state: { terminated: { reason, exitCode } } });
const attempt = (name, second, status) => ({
  metadata: {
    name,
    creationTimestamp: new Date(second * 1000).toISOString(),
    ownerReferences: [{ kind: 'Job', name: 'sum' }],
  },
  spec: { initContainers: [{ name: 'fetch' }], containers: [{ name: 'task' }] },
  status,
});

test('a failed pod has the reason and the exit code of its container', () => {
  const pod = attempt('a', 1, {
    phase: 'Failed',
    initContainerStatuses: [ended('fetch', 'Completed', 0)],
    containerStatuses: [ended('task', 'OOMKilled', 137)],
  });
  assert.deepEqual([statusOf(pod), troubleOf(pod).exitCode], ['OOMKilled', 137]);
  assert.equal(statusOf(attempt('b', 1, { phase: 'Failed', reason: 'Evicted' })), 'Evicted');
});

test('the log of a failed init container opens first', () => {
  const pod = attempt('a', 1, {
    phase: 'Failed',
    initContainerStatuses: [ended('fetch', 'Error', 2)],
    containerStatuses: [{ name: 'task', state: { waiting: { reason: 'PodInitializing' } } }],
  });
  assert.equal(statusOf(pod), 'Init:Error');
  assert.deepEqual(containersOf(pod), { all: ['fetch', 'task'], usual: 'fetch' });
});

test('the last attempt of a Job comes first, whatever its name and its result', () => {
  const pods = [
    attempt('a', 2, { phase: 'Failed' }),
    attempt('b', 3, { phase: 'Succeeded' }),
    attempt('c', 1, { phase: 'Failed' }),
  ];
  assert.equal(`${podsInOrder(pods).map((pod) => pod.metadata.name)}`, 'b,a,c');
});
