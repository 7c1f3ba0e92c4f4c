// Numbers, times and names as people read them.
import type { SeenGateway } from './types';

const formats = [0, 1, 2, 3].map(
  (digits) => new Intl.NumberFormat('en', { maximumFractionDigits: digits }),
);
const tiny = new Intl.NumberFormat('en', { maximumSignificantDigits: 2 });

/** A number with about three significant digits. */
export function number(value: number): string {
  const size = Math.abs(value);
  const format = size < 0.01 ? tiny : formats[size >= 100 ? 0 : size >= 10 ? 1 : size >= 1 ? 2 : 3];
  return format.format(size < 1e-9 ? 0 : value).replace('-', '−');
}

/** A number with these decimals at most. One that they cannot show does not become zero. */
export function roughly(value: number, decimals: number): string {
  const least = 10 ** -decimals;
  const size = Math.abs(value);
  if (size > 1e-9 && size < least) return value > 0 ? `< ${number(least)}` : `> ${number(-least)}`;
  return number(+value.toFixed(decimals));
}

/** Formats an amount. An unknown amount is never shown as zero. */
export type Amount = (value: number | null | undefined) => string;

const amount =
  (known: (value: number) => string): Amount =>
  (value) =>
    value == null ? 'no data' : known(value);

const scaled = (units: string[], factor = 1) =>
  amount((value) => {
    let [rest, step] = [value * factor, 0];
    while (Math.abs(rest) >= 1000 && step < units.length - 1)
      [rest, step] = [rest / 1000, step + 1];
    return `${number(rest)} ${units[step]}`;
  });

const weight = scaled(['mg', 'g', 'kg', 't'], 1000);
export const grams: Amount = (value) => (value === 0 ? '0 g' : weight(value));
export const kilowattHours = scaled(['Wh', 'kWh', 'MWh', 'GWh'], 1000);
export const euros = amount((value) => {
  if (value === 0 || Math.abs(value) >= 1) return `${number(value)} €`;
  const cents = value * 100;
  return `${Math.abs(cents) < 0.01 ? number(cents) : roughly(cents, Math.abs(cents) < 1 ? 2 : 1)} ct`;
});

export const count = (size: number, noun: string) =>
  `${number(size)} ${noun}${size === 1 ? '' : 's'}`;

export const sentence = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

/** A length of time, in its largest unit. Hours and days have the next smaller one, too. */
export function duration(millis: number): string {
  const seconds = Math.max(0, Math.floor(millis / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  const [minutes, hours] = [Math.floor(seconds / 60), Math.floor(seconds / 3600)];
  if (hours < 48) return `${hours} h${minutes % 60 ? ` ${minutes % 60} min` : ''}`;
  return `${Math.floor(hours / 24)} d${hours % 24 ? ` ${hours % 24} h` : ''}`;
}

const dates = (options: Intl.DateTimeFormatOptions) => new Intl.DateTimeFormat('en-GB', options);
const day = dates({ day: 'numeric', month: 'short' });
const minute = dates({ timeStyle: 'short' });
const second = dates({ timeStyle: 'medium' });

/** The time on the clock of the day that a testnet plays from `start` to `end`. */
export function playedTime(time: number, [start, end]: number[]): string {
  const minutes = Math.round(((time - start) / (end - start)) * 1440);
  const shown = minutes === 1440 ? minutes : ((minutes % 1440) + 1440) % 1440;
  return [Math.floor(shown / 60), shown % 60].map((part) => `${part}`.padStart(2, '0')).join(':');
}

/** A local date and time. */
export const moment = (time: number) => `${day.format(time)}, ${second.format(time)}`;

/** A label on a time axis that is `span` milliseconds long. */
export const tick = (time: number, span: number) =>
  (span > 3 * 86_400_000 ? day : span > 600_000 ? minute : second).format(time);

/** A word of a shell command, quoted if necessary. */
export const word = (text: string) =>
  /^[\w./:=@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;

/** Public addresses, each host once. Those with HTTPS come first. */
export const addresses = (all: string[]) => [
  ...all.filter((one) => one.startsWith('https://')),
  ...all.filter((one) => !one.startsWith('https://') && !all.includes(`https://${one}`)),
];

/** An address with the port of a gateway on this machine, if it is a name below `localhost`. */
export function withLocalPort(address: string, gateway?: SeenGateway): string {
  const port = address.startsWith('https://') ? gateway?.localTlsPort : gateway?.localHttpPort;
  return port && address.endsWith('.localhost') ? `${address}:${port}` : address;
}
