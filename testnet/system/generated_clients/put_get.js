import { ApiClient, DefaultApi } from "./src/index.js";

const client = new ApiClient(process.env.ATOLL_HTTP);
client.authentications.token.accessToken = process.env.TOKEN;
const api = new DefaultApi(client);
const expected = Buffer.from(Array.from({ length: 256 }, (_, value) => value));
api.put("default", "javascript/ä", expected)
  .then(() => api.read("default", "javascript/ä"))
  .then((read) => {
    if (!expected.equals(read)) throw new Error("the value read differs from the value written");
  });
