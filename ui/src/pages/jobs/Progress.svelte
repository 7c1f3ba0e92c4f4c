<!-- @component How far an array is, and when it ends. -->
<script lang="ts">
  import { duration, tick } from '../../lib/format';
  import { progressOf } from '../../lib/jobs';
  import { live } from '../../lib/live.svelte';
  import type { ArrayProgress } from '../../lib/types';

  /** `age` is that of the numbers, in milliseconds. */
  let { array, age = 0 }: { array: ArrayProgress; age?: number } = $props();
  const OLD_MILLIS = 15_000;
  const width = (size: number) => `${(size / array.total) * 100}%`;
  const end = $derived.by(() => {
    if (age > OLD_MILLIS) return `; as of ${duration(age)} ago`;
    if (!array.ends) return '';
    const time = Date.parse(array.ends);
    const left = time - live.now;
    return `; ends about ${tick(time, left)}, in ${duration(left)}`;
  });
</script>

<div class="stack tight">
  <p>{progressOf(array)}{end}</p>
  <div class="meter">
    <span style:width={width(array.done)}></span>
    <span style:width={width(array.failed)} style:background="var(--bad)"></span>
    <span style:width={width(array.running)} style:background="var(--series-4)"></span>
  </div>
</div>
