"""The versions and private names of pydantic-ai that this module depends on. Importing this file checks them."""

from .._frameworks.requirements import Framework

FRAMEWORK = Framework("pydantic-ai-slim", "pydantic-ai", oldest=(2, 84), oldest_python=(3, 11))
FRAMEWORK.check(
    {
        "pydantic_ai": "Agent._output_validators RunContext._cancellation RunContext._durable_operations",
        "pydantic_ai._cancel": "RunCancellation.expire",
        "pydantic_ai._fallback": "FallbackChain.exceptions FallbackChain.falls_back FallbackChain.rejected_responses",
        "pydantic_ai._model_request_attempts": "carried_attempts",
        "pydantic_ai.capabilities": """
            AbstractCapability._compact_history_for AbstractCapability._prepare_run_context
            HandleDeferredToolCalls._takes_token Hooks._registry""",
        "pydantic_ai.durable_exec": "DurabilityEngineSpec._suspends_by_ending_run",
        "pydantic_ai.durable_exec._capability_operation": """
            CapabilityMethodDeclaration _declares_durable_operations bind_declaration_body
            collect_capability_operations operation_capability""",
        "pydantic_ai.durable_exec._toolset": """
            apply_unit_side_effects guard_run_context guarding_run_context record_tool_call_result
            run_args_validator tool_call_side_effects unwrap_tool_call_result wrap_tool_call_result""",
        "pydantic_ai.models.fallback": "FallbackModel._chain FallbackModel._predicates",
    }
)
