<!-- @component The state of a site, an application or a pod: a word, a colour and a shape. -->
<script lang="ts" module>
  const TONES = {
    good: ['Alive', 'Running', 'Ready', 'Healthy', 'All is well', 'Succeeded', 'Completed'],
    busy: [
      'Pending',
      'Waiting',
      'Progressing',
      'Moving',
      'Deleting',
      'Restarting',
      'Applied',
      'ContainerCreating',
    ],
    bad: [
      'Down',
      'Lost',
      'Failed',
      'Refused',
      'Offline',
      'Unhealthy',
      'Error',
      'OOMKilled',
      'Evicted',
      'DeadlineExceeded',
      'Critical',
      'CrashLoopBackOff',
      'ImagePullBackOff',
      'ErrImagePull',
    ],
  };
  const WORDS: Record<string, string> = {
    ReadOnly: 'Read-only',
  };
</script>

<script lang="ts">
  let { state }: { state: string } = $props();
  const tone = $derived(
    Object.entries(TONES).find(([, states]) => states.includes(state.replace('Init:', '')))?.[0],
  );
</script>

<span class={tone}>{WORDS[state] ?? state}</span>

<style>
  span {
    display: inline-flex;
    align-items: center;
    gap: 0.4em;
    padding: 0.05rem 0.55rem;
    font-size: 0.8rem;
    font-weight: 500;
    white-space: nowrap;
    color: var(--warn);
    border-radius: 1rem;
    background: color-mix(in srgb, currentColor 9%, var(--card));
  }
  span::before {
    content: '';
    width: 0.6em;
    height: 0.6em;
    background: currentColor;
    clip-path: polygon(50% 0, 100% 100%, 0 100%);
  }
  .good {
    color: var(--accent);
  }
  .good::before {
    clip-path: circle();
  }
  .busy {
    color: var(--busy);
  }
  .busy::before {
    clip-path: polygon(0 0, 100% 50%, 0 100%);
  }
  .bad {
    color: var(--bad);
  }
  .bad::before {
    clip-path: none;
  }
</style>
