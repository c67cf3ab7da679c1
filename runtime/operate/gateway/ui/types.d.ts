// Types shared by the JSDoc comments. `.ci/check-dashboard` generates `Api` from openapi.json.

/** A service as the pages show it, summed over its copies. */
type ServiceSummary = ReturnType<typeof import('./store.js').describe>;

type TopicEvent = Api.Event & { topic: string };

/** The latest response to a request. */
type Fetched<T> = { value?: T; error?: Api.Problem };

/** A response, or the problem that came instead. */
type OrProblem<T> = Partial<T> & { problem?: Api.Problem };

/** An event from a form field. */
type FieldEvent = { target: HTMLInputElement };

type Segments<Path> = Path extends `${infer Head}/${infer Tail}`
  ? [Head, ...Segments<Tail>]
  : [Path];

type Wildcards<Parts> = { [I in keyof Parts]: Parts[I] extends `{${string}}` ? string : Parts[I] };

/** The operation that serves a path such as `/v1/topics/${name}?dry_run=true`, or `never`. */
type Operation<Method extends string, Path> = Path extends `${infer Bare}?${string}`
  ? Operation<Method, Bare>
  : {
      [Route in keyof Api.paths]: Segments<Path> extends Wildcards<Segments<Route>>
        ? Api.paths[Route][Lowercase<Method> & keyof Api.paths[Route]]
        : never;
    }[keyof Api.paths];

/** Rejects a path that the API does not serve. */
type Served<Method extends string, Path> = Path extends unknown
  ? [Operation<Method, Path>] extends [never]
    ? 'a route in openapi.json'
    : Path
  : never;

type Content<T> = { content: { 'application/json': T } };

type ResponseOf<Method extends string, Path> =
  Operation<Method, Path> extends { responses: { 200: Content<infer T> } } ? T : never;

type BodyOf<Method extends string, Path> =
  Operation<Method, Path> extends { requestBody?: Content<infer T> }
    ? { [Field in keyof T]: T[Field] | import('./json.js').JsonText }
    : never;
