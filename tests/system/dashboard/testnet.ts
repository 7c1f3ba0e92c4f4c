// The testnet that main.rs has started, and its command lines.
import { execFileSync, spawnSync } from "node:child_process";

interface Setup {
  directory: string;
  scratch: string;
  sites: { name: string; api: string; socket: string }[];
  krakectl: string;
  testnet: string;
  providerLog: string;
  chromium: string;
  environment: Record<string, string>;
}

export const setup: Setup = JSON.parse(process.env.KRAKE_SETUP ?? "");

const wordsOf = (line: string) => [
  "--server",
  `unix://${setup.sites[0].socket}`,
  ...line.split(" "),
];

/** Runs krakectl as the operator of the first site, who has only its socket. */
export function krakectl(line: string, input?: object): string {
  const words = wordsOf(line);
  const text = input && JSON.stringify(input);
  return execFileSync(setup.krakectl, words, { input: text, encoding: "utf8", stdio: "pipe" });
}

/** The same, but returns the notes and warnings that krakectl prints beside its result. */
export const notesOf = (line: string) =>
  spawnSync(setup.krakectl, wordsOf(line), { encoding: "utf8" }).stderr;

export function chaos(...words: string[]) {
  execFileSync(setup.testnet, ["--dir", setup.directory, "chaos", ...words], { stdio: "pipe" });
}

/** Creates a user with a role in a namespace, and returns its token. */
export function createUser(name: string, role: string, namespace: string): string {
  const said = krakectl(`user create ${name} --role ${role} --namespace ${namespace}`);
  const token = /krake-user-[\w-]+/.exec(said);
  if (!token) throw new Error(`there is no token in: ${said}`);
  return token[0];
}

export function application(namespace: string, name: string, placement: object = {}) {
  const labels = { app: name };
  const container = { name, image: "nginx", resources: { requests: { cpu: "100m" } } };
  const template = { metadata: { labels }, spec: { containers: [container] } };
  const spec = { selector: { matchLabels: labels }, template };
  const deployment = { apiVersion: "apps/v1", kind: "Deployment", metadata: { name }, spec };
  return {
    apiVersion: "krake.dev/v1",
    kind: "Application",
    metadata: { namespace, name, annotations: {} },
    spec: { placement, source: { manifests: [deployment] } },
  };
}

/** Runs an application with the claim `rows`. */
export function withData(name: string, spec: object = {}) {
  const app = application("default", name);
  const claim = {
    apiVersion: "v1",
    kind: "PersistentVolumeClaim",
    metadata: { name: `${name}-rows` },
    spec: { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } },
  };
  const source = { manifests: [...app.spec.source.manifests, claim] };
  krakectl("apply -f - --wait", { ...app, spec: { ...spec, source } });
}
