// The CopilotKit page of docs/endpoints/ag-ui.md, with a tool of its own and a view of all calls.

import { useDefaultRenderTool, useFrontendTool } from "@copilotkit/react-core/v2";
import { Chat } from "manual:1";
import { Threads } from "manual:2";
import { LOCATE } from "./locate.js";
import { mount } from "./mount.jsx";

function Tools() {
  useFrontendTool({ name: LOCATE.name, description: "Where the user is", handler: LOCATE.run });
  useDefaultRenderTool();
  return null;
}

mount((props) => (
  <>
    <Threads {...props} />
    <div className="thread">
      <Chat {...props}>
        <Tools />
      </Chat>
    </div>
  </>
));
