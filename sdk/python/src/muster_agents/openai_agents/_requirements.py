"""The versions and private names of the SDK that this module depends on. Importing this file checks them."""

from .._frameworks.requirements import Framework

FRAMEWORK = Framework("openai-agents", "openai-agents", oldest=(0, 28), oldest_python=(3, 10))
FRAMEWORK.check(
    {
        "agents": """
            FunctionTool._agent_instance FunctionTool._is_agent_tool Handoff._agent_ref
            Model._cleanup_on_run_end Model._get_request_settings ModelBehaviorError._terminal_usage""",
        "agents.models.chatcmpl_helpers": "ChatCmplHelpers.content_filter_refusal",
        "agents.models.chatcmpl_stream_handler": "ChatCmplStreamHandler.handle_stream",
        "agents.run": "AgentRunner get_default_agent_runner set_default_agent_runner",
        "agents.tool": "_DEFAULT_FAILURE_HANDLED_ATTR",
        "agents.usage": "_extract_raw_usage_snapshot",
        "agents.util._approvals": "evaluate_function_tool_approval",
    }
)
