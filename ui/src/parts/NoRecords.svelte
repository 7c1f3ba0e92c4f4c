<!-- @component Why a report is empty. -->
<script lang="ts"></script>

<p class="empty">
  Nothing is recorded for this period yet. Sites write their records every five minutes, and this
  page then shows them.
</p>
