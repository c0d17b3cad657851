// The CopilotKit page of docs/endpoints/ag-ui.md, with a tool of its own and a view of all calls.

import { useDefaultRenderTool } from "@copilotkit/react-core/v2";
import { Chat } from "manual:1";
import { client, Threads } from "manual:2";
import { Tools } from "manual:3";
import { LOCATE } from "./locate.js";
import { mount } from "./mount.jsx";

function CallViews() {
  useDefaultRenderTool();
  return null;
}

mount((props) => (
  <>
    <Threads {...props} />
    <div className="thread">
      <Chat {...props}>
        <Tools client={client} locate={LOCATE.run} />
        <CallViews />
      </Chat>
    </div>
  </>
));
